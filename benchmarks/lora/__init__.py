"""What LoRA saves in heals and checkpoints, and whether it learns under kills."""
