// Package hostdev finds and opens the host devices that are passed through to guests: serial ports,
// serial servers, USB devices and PCI cards.
//
// Scan and Find only read sysfs and file metadata. A host that merely holds a replica may call them at
// any time. Only Open and BindVFIO touch a device.
package hostdev
