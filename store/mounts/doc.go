// Package mounts reads the table of mounts, the type and free space of a file system, and its inode generations.
//
// Reading the table touches no mounted file system. Statfs and Fstatfs do, and block for as long as
// a file server does not answer.
package mounts
