// Package waittest lets a test wait for something that sends no notification, such as the state of
// another process. Tests without real processes or sockets use testing/synctest instead.
package waittest
