"""How a published version reaches the node of an engine, and how a job chooses the way."""
