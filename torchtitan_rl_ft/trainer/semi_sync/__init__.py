"""Semi-synchronous training: LocalSGD and DiLoCo."""
