package model

// MemberState is the service state that a node announces.
type MemberState string

// Values of MemberState.
const (
	MemberInService   MemberState = ""
	MemberMaintenance MemberState = "maintenance"
	MemberDown        MemberState = "down" // the node was shut down deliberately
)
