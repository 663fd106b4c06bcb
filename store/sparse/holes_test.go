package sparse

import (
	"bytes"
	"errors"
	"io"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// unit is a multiple of a huge page, so that holes are exact whichever pages back the file.
const unit = 2 << 20

// sparseFile returns a file of six units, of which the second, fourth and fifth hold data.
func sparseFile(t *testing.T) int {
	t.Helper()
	fd, err := unix.MemfdCreate("sparse", unix.MFD_CLOEXEC)
	if err != nil {
		t.Fatal(err)
	}
	file := os.NewFile(uintptr(fd), "sparse")
	t.Cleanup(func() { file.Close() })
	err = file.Truncate(6 * unit)
	for _, at := range []int64{unit, 3 * unit, 4 * unit} {
		_, failed := file.WriteAt(bytes.Repeat([]byte{1}, unit), at)
		err = errors.Join(err, failed)
	}
	if err != nil {
		t.Fatal(err)
	}
	return fd
}

func TestNextDataRange(t *testing.T) {
	fd := sparseFile(t)
	for from, want := range map[int64]Range{
		0:          {unit, 2 * unit},
		unit + 1:   {unit + 1, 2 * unit},
		2 * unit:   {3 * unit, 5 * unit},
		5*unit - 1: {5*unit - 1, 5 * unit},
	} {
		if got, err := NextDataRange(fd, from); got != want || err != nil {
			t.Errorf("from %d: %v, %v, want %v", from, got, err, want)
		}
	}
	for _, from := range []int64{5 * unit, 6 * unit, 7 * unit} {
		if got, err := NextDataRange(fd, from); err != io.EOF {
			t.Errorf("from %d: %v, %v, want io.EOF", from, got, err)
		}
	}
	if _, err := NextHole(fd, 6*unit); err != unix.ENXIO {
		t.Errorf("a hole behind the end: %v, want ENXIO", err)
	}
}

func TestFailureIsNotAHole(t *testing.T) {
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer writer.Close()
	if _, err := NextDataRange(int(reader.Fd()), 0); err != unix.ESPIPE {
		t.Errorf("data in a pipe: %v, want ESPIPE", err)
	}
}

func TestPunchHole(t *testing.T) {
	fd := sparseFile(t)
	if err := PunchHole(fd, 4*unit, 4*unit); err != nil {
		t.Fatal(err)
	}
	if got, err := NextDataRange(fd, 2*unit); got != (Range{3 * unit, 4 * unit}) || err != nil {
		t.Errorf("the remaining data: %v, %v", got, err)
	}
	if size, err := unix.Seek(fd, 0, io.SeekEnd); size != 6*unit || err != nil {
		t.Errorf("the size: %d, %v", size, err)
	}
}
