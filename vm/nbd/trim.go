package nbd

import "fmt"

// maxTrim is the longest range of one trim request. QEMU refuses 2 GiB or more.
const maxTrim = 1 << 30

// Trim discards a range of a writable export.
func (c *Client) Trim(off, length int64) error {
	for end := off + length; off < end; off += maxTrim {
		r := request{kind: cmdTrim, offset: uint64(off), length: uint32(min(maxTrim, end-off))}
		if _, err := c.do(r, &call{off: off}); err != nil {
			return fmt.Errorf("nbd trim of %d bytes at %d: %w", r.length, off, err)
		}
	}
	return nil
}
