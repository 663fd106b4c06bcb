//go:build long

package repository

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// TestArchiveResumes checks that an export interrupted at any offset resumes and reuses the data
// already written.
func TestArchiveResumes(t *testing.T) {
	path, data := filepath.Join(t.TempDir(), "web.vmctl"), archiveContent(2, 20<<20)
	f, err := CreateArchive(path, "a guest")
	if err != nil {
		t.Fatal(err)
	}
	storeInArchive(t, f, data)
	if _, err := CreateArchive(path, ""); err == nil {
		t.Error("a second writer opened the archive")
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	whole, err := os.ReadFile(path + partialSuffix)
	if err != nil {
		t.Fatal(err)
	}
	for _, cut := range []int{0, 513, 2000, 18 << 20, len(whole) - 1} {
		if err := os.WriteFile(path+partialSuffix, whole[:cut], 0o600); err != nil {
			t.Fatal(err)
		}
		if f, err = CreateArchive(path, "a guest"); err != nil {
			t.Fatalf("cut after %d bytes: %v", cut, err)
		}
		had := f.end
		if made := storeInArchive(t, f, data); had > 16<<20 && made.Added > int64(len(data))-16<<20+1<<20 {
			t.Errorf("cut after %d bytes: %d were written again", cut, made.Added)
		}
		if err := f.Finish(); err != nil {
			t.Fatal(err)
		}
		if f, err = OpenArchive(path); err != nil {
			t.Fatalf("cut after %d bytes, and completed: %v", cut, err)
		}
		r, err := Open(t.Context(), f, Options{Exclusive: true})
		if err != nil {
			t.Fatal(err)
		}
		if found, err := r.Check(t.Context(), true); err != nil || found.Damaged > 0 || len(found.Broken) > 0 {
			t.Errorf("cut after %d bytes: %+v, %v", cut, found, err)
		}
		if err := errors.Join(f.Close(), os.Remove(path)); err != nil {
			t.Fatal(err)
		}
	}
}
