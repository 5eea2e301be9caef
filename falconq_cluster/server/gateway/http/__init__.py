"""HTTP/1.1 on sockets: connections, routing, overload protection and origin checks."""
