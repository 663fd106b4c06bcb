// Command build builds the test guest. Run it with `make guest`.
package main
