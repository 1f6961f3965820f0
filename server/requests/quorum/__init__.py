"""Request coordination: quorums, SERIAL, admission control and peer RPC."""
