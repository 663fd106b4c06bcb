// Package keyring decides which public key stands for each node of a cluster, and when the cluster's CA and the nodes' keys are
// replaced. It does no I/O and no cryptography.
//
// Invariants:
//   - Keyrings merge to the same result in any order, and no clock takes part.
//   - A host that is barred stays barred, whatever it says about itself afterwards.
//   - A keyring is a value. Its methods return a copy.
package keyring
