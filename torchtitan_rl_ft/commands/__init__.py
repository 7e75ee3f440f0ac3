"""Commands that help to set a job up. They start no engine and no trainer."""
