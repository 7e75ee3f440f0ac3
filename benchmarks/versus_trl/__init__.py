"""The example job against TRL's GRPOTrainer."""
