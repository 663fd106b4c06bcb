// Package monitor watches this host in the background: its memory, free space, pools, bridges, paths and load, and the
// kernels of its guests' partners. It raises the alarms about them, and makes the small repairs that need no decision.
package monitor
