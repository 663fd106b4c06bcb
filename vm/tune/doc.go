// Package tune holds the script that adapts an imported Linux guest to its new virtual hardware, and
// reads the script's output. The script runs inside the guest, is idempotent, and keeps a copy of
// each file that it changes.
package tune
