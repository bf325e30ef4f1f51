"""The release number of dynamo_ray, which is defined only here."""

VERSION = "0.12.0.dev0"
