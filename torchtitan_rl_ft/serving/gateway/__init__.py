"""The optional SGLang gateway in front of the engines (`rollout.router = "smg"`)."""
