package vm

import "os"

// Page exports the page size of the video memory copy to external tests.
const Page = videoPage

// Source returns the path of QEMU's memory, and the address and size of the video memory within it.
func (m *VRAMMirror) Source() (process string, address int64, size int) {
	return m.process.Name(), int64(m.address), len(m.shadow)
}

// Target returns the memory file and the offset of the copy within it.
func (m *VRAMMirror) Target() (file *os.File, offset int64) { return m.file, m.offset }
