// Package witness implements `vmctl witness run`, the lightweight tiebreaker that provides the third
// vote to any number of clusters and never runs guests.
//
// The package owns the witness's identity, its tokens and its listener, and it enrols clusters and
// sets their limits. Package vote casts and stores the votes.
//
// Invariants:
//   - A witness that lost its state directory comes back with a new ID, so that no cluster mistakes
//     its empty state for that of the old witness.
//   - A start is counted durably before the first vote is cast.
//   - A cluster is served only after it has enrolled with a token issued by this witness, and each
//     token is valid once.
//   - Only a pinned node changes its cluster's pins, or the holder of a token for that very cluster.
//   - A witness exits if a failed write leaves it unknown which votes are stored.
package witness
