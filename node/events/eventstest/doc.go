// Package eventstest provides a journal and alarms for tests, and records the notifications that
// they send.
package eventstest
