// Package outlook answers "what if I pull this plug?" by asking the lease cores that would be left.
package outlook
