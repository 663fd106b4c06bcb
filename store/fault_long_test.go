//go:build long

package store

import (
	"errors"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// If all I/O fails from any system call of Open onward, the next Open succeeds and no data is lost.
func TestOpenFailsAtEveryCall(t *testing.T) {
	t.Parallel()
	schema := []SchemaMigration{{Name: "one", Run: largeChange}, {Name: "two", Run: largeChange}}
	for name, prepare := range map[string]func(*testing.T, string){
		"new file": func(*testing.T, string) {},
		"old file": func(t *testing.T, path string) {
			db := openTest(t, path, schema[:1]...)
			put(t, db, "kept", guest{Name: "kept"})
			if err := db.Close(); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			failed := true
			rounds := 0
			for ; failed; rounds++ {
				path := filepath.Join(memoryDir(t), "test.db")
				prepare(t, path)
				seen := 0
				interpose(t, func(call) syscall.Errno {
					if seen++; seen > rounds {
						return syscall.EIO
					}
					return 0
				}, func() {
					db, err := Open(path, Options{Schema: schema})
					if failed = err != nil; !failed {
						err = db.Close()
					}
					if failed && !errors.Is(err, syscall.EIO) && !strings.Contains(err.Error(), syscall.EIO.Error()) {
						t.Errorf("round %d: %v", rounds, err)
					}
				})
				db := openTest(t, path, schema...)
				if name == "old file" && get(t, db, "kept").Value.Name != "kept" {
					t.Error("a row was lost")
				}
			}
			if rounds < 10 {
				t.Errorf("only %d rounds", rounds)
			}
		})
	}
}
