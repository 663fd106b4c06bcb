package vm

import "vmctl/vm/parse"

// Size is a number of bytes, written as "512M" or "1.5GiB".
type Size = parse.Size

// Units of Size.
const (
	KiB = parse.KiB
	MiB = parse.MiB
	GiB = parse.GiB
	TiB = parse.TiB
	PiB = parse.PiB
)

// ParseSize parses a size such as "512M", "1GiB", "1.5G" or "1048576".
func ParseSize(text string) (Size, error) { return parse.ByteSize(text) }
