// Package postgres builds a variant of the test guest that runs a PostgreSQL server from a Debian
// root file system, and connects to that server from the lab's switch.
package postgres
