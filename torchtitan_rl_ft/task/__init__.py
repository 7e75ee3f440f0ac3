"""What the user supplies: data, rewards and environments.

data/          rows, and the prompts that are made from them
chat/          chat templates, tokens, thinking and tool calls
rewards/       built-in rewards, and the workers that call the user's
environments/  the workers that host environments, and an adapter for each kind
plugins/       finds, keeps and imports the user's code

It may use `journal`, `config`, `models` and `base`. An environment's interpreter imports this file,
so it must import nothing.
"""
