package vm

import "os"

// Page is what is copied at once.
const Page = videoPage

// Where says where the screen's memory is, and how large.
func (m *VideoMirror) Where() (process string, address int64, size int) {
	return m.process.Name(), int64(m.address), len(m.have)
}

// Copy is the file with the copy, and where it begins there.
func (m *VideoMirror) Copy() (file *os.File, offset int64) { return m.file, m.offset }
