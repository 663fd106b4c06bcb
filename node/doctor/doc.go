// Package doctor checks whether this host can run and protect guests, and advises on each problem
// it finds.
//
// The checks change nothing and need no agent. The agent must not depend on their results; it
// probes for what it needs itself.
package doctor
