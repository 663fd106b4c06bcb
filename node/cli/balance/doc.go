// Package balance is `vmctl balance`, of guests and of services.
package balance
