package model

// MemberState is the state that a node announces to the others: in service, in maintenance or shut
// down.
type MemberState string

// Values of MemberState.
const (
	MemberInService   MemberState = ""
	MemberMaintenance MemberState = "maintenance"
	MemberDown        MemberState = "down" // the node was shut down deliberately
)
