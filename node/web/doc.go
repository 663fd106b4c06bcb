// Package web serves the console's pages, and the API over HTTPS to who has a session or a token.
//
// Invariants:
//   - Of guests and hosts it knows only what the API's socket says.
//   - A call is passed on only if package openapi lists it, with a role that the caller has; it ends
//     when the caller's session or token does.
//   - Pages load nothing from elsewhere, and what anybody wrote is text in them.
//
// # Access (files access*.go)
//
// This part knows who may come in over the network: users and tokens, which both nodes have,
// and this node's links and sessions. Of a secret only a hash is stored.
package web
