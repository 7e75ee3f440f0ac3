"""The life cycle of a rank's process: finding its run, standby, signals and restarts."""
