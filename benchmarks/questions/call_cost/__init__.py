"""Compares Dynamo's calls with blind puts and gets, on healthy clusters and with nodes down."""
