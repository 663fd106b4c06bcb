// Package parse reads what people write in files and in flags, all of it in one way.
//
// A file is read whole or refused: what is unknown in it, or stands behind its end, is an
// error that names the line. A time without a unit is seconds.
//
// # Size (files size*.go)
//
// This part reads and writes numbers of bytes as people do.
//
// Invariant: the text of a size is exact, so it outlives any number of round trips.
package parse
