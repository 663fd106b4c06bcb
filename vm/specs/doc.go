// Package specs defines the configuration of a guest, the [Spec]: its parts, its parsing and patching,
// its defaults, its checks, and the questions that the spec alone answers.
//
// The package performs no I/O, and imports nothing that runs QEMU or configures the host, so that a
// client of the API links none of that. It learns about hosts only through [Host]. Package vm turns a
// spec into QEMU's arguments, and checks the files that a spec names.
//
// Invariants:
//   - A stored spec is complete (see [Spec.WithDefaults]), so it means the same on every host and
//     after an upgrade.
//   - A field has the same name in YAML, JSON and msgpack. Names and values are stored and sent to
//     other nodes, and must not change.
//   - The zero value of a field that a release lacks means the behaviour of that release.
//   - Methods that return a changed spec leave the original untouched.
//
// # CPU models
//
// A spec always holds a model that QEMU understands. Names such as x86-64-v3 are expanded once,
// when the guest is created or changed, to what all hosts of the cluster support.
package specs
