"""Anti-entropy (Dynamo §4.7): owners compare their copies, and exchange the keys that differ."""
