// Package apply brings a site to the state that a set of files describes. It is a client of the API.
//
// Load and NewPlan change nothing, and report every mistake that they find. A plan manages only what the files
// name, removes only what they mark as absent, and never decides where a guest runs.
//
// NewDump is the inverse of Load. It writes no secret, and names each one that it leaves out.
package apply
