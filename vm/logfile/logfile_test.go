package logfile

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"vmctl/store/durable"
)

// TestRotateLog checks that the rotated and the current log together hold the most recent lines in
// order, and that their total size is limited.
func TestRotateLog(t *testing.T) {
	path := filepath.Join(t.TempDir(), "serial.log")
	if err := Rotate(path, 100); err != nil {
		t.Errorf("rotating a missing log: %v", err)
	}
	writer, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600) // stays open, as in QEMU
	if err != nil {
		t.Fatal(err)
	}
	defer writer.Close()
	var all bytes.Buffer
	for n := range 200 {
		line := fmt.Sprintf("line %d\n", n)
		all.WriteString(line)
		if _, err := writer.WriteString(line); err != nil {
			t.Fatal(err)
		}
		if err := Rotate(path, 100); err != nil {
			t.Fatal(err)
		}
		older, _ := os.ReadFile(RotatedPath(path))
		now, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		retained := append(older, now...)
		if !bytes.HasSuffix(all.Bytes(), retained) || len(retained) > 220 || all.Len() > 100 && len(retained) < 100 {
			t.Fatalf("after line %d the logs retain %q", n, retained)
		}
	}
	files, err := os.ReadDir(filepath.Dir(path))
	if err != nil || len(files) != 2 {
		t.Errorf("%v, %v", files, err)
	}
	// If the copy fails, the log is left unchanged.
	if err := os.Mkdir(RotatedPath(path)+durable.TemporarySuffix, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := writer.Write(make([]byte, 300)); err != nil {
		t.Fatal(err)
	}
	before, _ := os.ReadFile(path)
	err = Rotate(path, 100)
	if after, _ := os.ReadFile(path); err == nil || !bytes.Equal(before, after) {
		t.Errorf("%v, the log has %d bytes, %d before", err, len(after), len(before))
	}
}
