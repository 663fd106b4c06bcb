// Package mounts reads the table of mounts, the type and free space of a file system, its inode generations, and the
// state of fscrypt.
//
// Reading the table touches no mounted file system. The other functions do, and block for as long as
// a file server does not answer.
package mounts
