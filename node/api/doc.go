// Package api defines the agent's HTTP+JSON interface on a unix socket: the request and response
// types that scripts see, the server, the client and the event stream.
//
// One table, Routes, lists every call with its role and its handler. The server and the OpenAPI
// document are built from that table. Handlers sit next to the types that they exchange.
//
// The package implements no operation. The server calls the services that Backend collects. The
// package must not depend on the CLI either.
//
// Only the packages at the edge of the agent import this package. Values that the core also uses
// are defined in package model and have aliases here.
//
// Invariants:
//   - Every failure is JSON: {"error": {"code", "message", "hint"}}.
//   - The routes and JSON fields of the latest release stay. The Go names are internal.
//   - A request about a guest that another node owns is forwarded to that node at most once.
package api
