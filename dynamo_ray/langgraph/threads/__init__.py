"""The stored form of a LangGraph thread, and the code that reads and rewrites it."""
