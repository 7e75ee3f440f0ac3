"""The serving session: engines that outlive a job, and which job owns them."""
