package disk

import (
	"os"
	"path/filepath"
)

// IsDownloadedImage reports whether a file was downloaded by an ImageDownloadCache, whichever path
// or symlink names it. It looks for the cache's metadata files next to the file, so it still works
// after the cache directory has been moved.
func IsDownloadedImage(path string) bool {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	// A download writes its entry file before it removes its state file. Checking the state file
	// first therefore cannot miss both files.
	for _, record := range []string{downloadStateFileName, entryFileName} {
		if _, err := os.Lstat(filepath.Join(filepath.Dir(real), record)); err == nil {
			return true
		}
	}
	return false
}
