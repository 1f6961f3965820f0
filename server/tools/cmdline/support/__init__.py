"""Options, login, API calls and output that the subcommands share."""
