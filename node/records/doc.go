// Package records defines the records that a node stores about guests and the messages that it
// exchanges with the other nodes.
//
// The encoded field names are part of the database format and of the wire protocol, and must not
// change.
package records
