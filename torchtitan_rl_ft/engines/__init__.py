"""One SGLang server from command line to health verdict, and the pool of them."""
