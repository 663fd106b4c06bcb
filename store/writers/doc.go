// Package writers tells whether another process has written to a file that this process has open.
//
// A modification time cannot tell that while this process writes too, because its next write hides the other. The package
// uses fanotify, which names the writer. It needs CAP_SYS_ADMIN, and sees neither writes through a mapping nor truncate(2).
package writers
