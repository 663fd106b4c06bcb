// Package balancing finds the facts that ha/balance decides on, and moves the guest that it names. Of
// the two nodes only the first by name does that. It also keeps services, on both.
package balancing
