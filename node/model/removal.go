package model

import "fmt"

// Removal lists the files that removing a guest deleted and the files that it left in place.
type Removal struct {
	Deleted []RemovalFile `json:"deleted,omitempty"`
	Left    []RemovalFile `json:"left,omitempty"`
}

// RemovalFile is a file or directory of a removed guest.
type RemovalFile struct {
	Node string `json:"node"`
	Path string `json:"path,omitempty"` // empty if the file is on another node, and only that node knows its path
	What string `json:"what"`           // human-readable description
}

// String returns a human-readable description of the file.
func (f RemovalFile) String() string {
	if f.Path == "" {
		return fmt.Sprintf("%s on %s", f.What, f.Node)
	}
	return fmt.Sprintf("%s on %s (%s)", f.Path, f.Node, f.What)
}
