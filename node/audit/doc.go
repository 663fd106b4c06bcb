// Package audit turns API calls into events: who asked for which change, whether it was
// forced, and which calls and logins were refused.
//
// Invariants:
//   - every call in the route table (openapi.Calls) that is not a GET is audited, on the node
//     that the client called and on the node to which the call is forwarded;
//   - an event shows only fields that the call has, and never the value of a secret one;
//   - an accepted change is always recorded; events about refusals are rate-limited, counted
//     when they are left out, and expendable in the journal.
package audit
