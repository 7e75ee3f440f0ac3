"""Parts of the `torchtitan` command: its arguments, and the commands that set a job up."""
