// Package console is `vmctl console`: the web console, its users and tokens.
package console
