// Command watchdogtrial replaces the test guest's workload in the watchdog test. It runs vmctl's
// guard and watchdog daemon on a real kernel with a real watchdog device, reports each step on the
// console, and finally lets the watchdog reset the machine.
package main
