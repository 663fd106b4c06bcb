package disk

import (
	"errors"
	"slices"
	"strings"
)

// errIncomplete means that an image refers to data that the file does not have.
var errIncomplete = errors.New("it is damaged or incomplete: copy or download it again")

// isTruncatedError reports whether qemu-img failed to open an image because part of it is missing.
func isTruncatedError(err error) bool {
	return slices.ContainsFunc([]string{"truncated", "end of file", "No valid VHDX header", "Invalid argument"}, func(fragment string) bool {
		return strings.Contains(err.Error(), fragment)
	})
}
