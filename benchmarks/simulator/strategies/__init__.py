"""Recovery strategies: this project's own logic, and models of published systems."""
