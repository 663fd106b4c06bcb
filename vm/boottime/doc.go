// Package boottime reads CLOCK_BOOTTIME, the clock on which lease deadlines are measured. The clock
// advances during suspend and never goes backwards. Its values are meaningless on another host.
package boottime
