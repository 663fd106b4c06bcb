// Package standing gathers the alarms of both nodes: all is well only if neither has one.
package standing
