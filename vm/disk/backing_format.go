package disk

import "io"

// qcow2BackingFormat returns the format that a qcow2 image declares for its backing file, or "".
func qcow2BackingFormat(image io.Reader) (string, error) {
	header, err := io.ReadAll(io.LimitReader(image, maxQcow2Header))
	return parseQcow2Refs(header).backingFormat, err
}
