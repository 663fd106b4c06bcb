package repository

import "testing"

// A size costs a system call for each file, and every new snapshot lists the files of all earlier ones.
func TestDirectoryListsOnlyNeededSizes(t *testing.T) {
	sizes := map[string]int64{snapshotsDir: 0, indexDir: 0, catalogDir: 0, packsDir: 4}
	backend := &DirectoryBackend{Path: t.TempDir()}
	for directory, want := range sizes {
		if err := backend.InitLayout(t.Context(), []string{directory}); err != nil {
			t.Fatal(err)
		}
		file := directory + newID()
		if err := backend.Put(t.Context(), file, []byte("data")); err != nil {
			t.Fatal(err)
		}

		listed := map[string]int64{}
		err := backend.List(t.Context(), directory, func(name string, size int64) error {
			listed[name] = size
			return nil
		})
		if got, isListed := listed[file]; err != nil || !isListed || got != want {
			t.Errorf("%s: got %v, %v", directory, listed, err)
		}
	}
}
