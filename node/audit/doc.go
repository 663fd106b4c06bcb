// Package audit records API calls in the event log: who requested which change, whether it was
// forced, and which calls and logins were refused.
//
// Invariants:
//   - Every call in the route table (api.Routes) except GET is audited, both on the node that the
//     client called and on the node to which the call is forwarded.
//   - An event shows only fields that the call defines, and never the value of a secret field.
//   - An accepted change is always recorded. Refusals are rate-limited, and counted when they are
//     omitted. They have their own quota in the event log, so they cannot push out other events.
package audit
