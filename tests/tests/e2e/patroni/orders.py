"""One region's application, which stores orders in that region's database: orders.py REGION PORT DATABASE_PORT.

`POST /orders/ID` stores an order, and `GET /received` returns how many such requests have arrived.
"""

import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2

REGION, PORT, DATABASE_PORT = sys.argv[1:]
received: list[int] = []


def store(order: int) -> None:
    with closing(psycopg2.connect(host="127.0.0.1", port=DATABASE_PORT, user="postgres")) as database:
        database.cursor().execute("INSERT INTO orders VALUES (%s)", [order])
        database.commit()


class Orders(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.respond(200, str(len(received)))

    def do_POST(self) -> None:
        order = int(self.path.removeprefix("/orders/"))
        received.append(order)
        try:
            store(order)
        except psycopg2.Error as error:
            self.respond(500, str(error))
        else:
            self.respond(201, "stored")

    def respond(self, status: int, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("x-region", REGION)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    # The writes that agents have held arrive together.
    request_queue_size = 128


Server(("127.0.0.1", int(PORT)), Orders).serve_forever()
