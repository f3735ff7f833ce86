"""The HTTP server that nodes and participants share. Each of them supplies its own request handlers.

http_server          opens the port, and shuts down gracefully
fast_path            serves ordinary requests without aiohttp
aiohttp_fallback     lets aiohttp serve all other requests
request_heads        parses and caches request lines and headers
half_close           tells a half-closed connection from a disconnect
answers              the response type, and its encoding
compression          decompresses request bodies
client_connections   counts client connections, and holds their limits
browsers             protects servers without a token from DNS rebinding
large_work           keeps large requests from blocking the event loop
tls                  loads a server's certificate, and reads those of its peers
long_lived           spares the garbage collector the imported modules

The parts that only a node needs are in `coordinator.http`.
"""
