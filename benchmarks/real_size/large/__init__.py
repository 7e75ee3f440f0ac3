"""The job of `qwen3_235b_a22b_math.toml`, on nodes that compute and store nothing."""
