// Package web serves the web console, and the API over HTTPS to clients that have a session or a
// token.
//
// An Authenticator manages access. Users, tokens, spent codes and the settings of single sign-on are
// replicated to all nodes; sessions and one-time login links are local to this node.
//
// Invariants:
//   - Everything the package knows about guests and hosts comes from the agent's API socket.
//   - A call is proxied only if api.Routes lists it and the caller has the required role. The
//     call is cancelled when the caller's session or token becomes invalid.
//   - Pages load nothing from other origins, and render user input as text, never as markup.
//   - Secrets are stored only as hashes, except TOTP seeds and the client secret, which no call returns.
//   - Local users and login links depend on neither the identity provider nor another node.
package web
