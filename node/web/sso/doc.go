// Package sso asks an OpenID Connect provider who a user is, by the authorization code flow or the device flow.
//
// Invariants:
//   - An Identity comes only from an unexpired ID token that the provider has signed for this client.
//   - An address that the provider calls unverified is never among the groups of an Identity.
//   - Every request, and every address to which a user is sent, uses HTTPS.
//   - The provider is contacted only during a call, and its tokens are kept only in memory, in a Grant.
package sso
