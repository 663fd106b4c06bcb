// Package container holds the end-to-end tests of the installed packages, on hosts that run systemd.
package container
