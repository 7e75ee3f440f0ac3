"""Policy losses, and the micro-batch layouts that they run on."""
