"""What a replica group does when a rank runs out of memory."""
