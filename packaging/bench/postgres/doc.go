// Package postgres cuts the power of a PostgreSQL server's host while clients commit continuously.
// It covers protection by checkpoints and by disk replication alone, and measures how long
// connections stall, whether rows stay locked, and which commits are lost.
package postgres
