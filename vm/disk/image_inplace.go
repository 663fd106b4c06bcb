package disk

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// InspectExistingDisk measures an existing disk that a guest will use directly, without a copy. It
// fails only for a downloaded image that refers to other files, or an overlay of such an image. Any
// other problem is reported when the guest starts.
func InspectExistingDisk(ctx context.Context, tool QEMUImg, path, format string) (Image, error) {
	image := Image{Path: path, Format: format}
	if IsHostDevice(path) {
		image.Size, _ = RawSize(path)
		return image, nil
	}
	if _, err := StatSourceImageFile(path); err != nil {
		return image, nil
	}
	deps, err := ResolveReferencedFiles(path, format, nil)
	referenced := slices.Concat(deps.Writable, deps.ReadOnly)
	if (err != nil || len(referenced) > 0) && IsDownloadedImage(path) {
		return Image{}, fmt.Errorf("disk %s: %w", path, ErrDownloadNotStandalone)
	}
	if err != nil {
		return image, nil
	}
	if len(deps.ReadOnly) > 0 {
		if inspected, err := inspect(ctx, tool, path); err == nil {
			return inspected, nil
		} else if errors.Is(err, ErrDownloadNotStandalone) {
			return Image{}, fmt.Errorf("disk %s: %w", path, err)
		}
	}
	image.ReferencedPaths = referenced
	info, err := tool.InfoWithFormat(ctx, path, format) // opens no backing file
	if err != nil {
		return image, nil
	}
	image.Size, image.DataSize = info.VirtualSize, info.ActualSize
	if len(deps.ReadOnly) == 0 {
		image.DataSize, _ = tool.MeasureCopyBytes(ctx, path, info)
	}
	return image, nil
}
