// Package task provides helpers for goroutines with an explicit owner: the code that starts a
// goroutine also stops it and waits for it to exit. Mutex is the lock for long waits.
package task
