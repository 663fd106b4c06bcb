// Package devices maps names to the serial, USB and PCI devices of each host, and gives each device to at most one guest.
// Package hostdev finds and opens the hardware.
package devices
