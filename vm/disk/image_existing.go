package disk

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// InspectInPlace measures a disk that a guest will use in place. It fails only for a downloaded
// image that refers to other files, or an overlay of such an image. Any other problem is reported
// when the guest starts.
func Existing(ctx context.Context, tool Tool, path, format string) (Image, error) {
	image := Image{Path: path, Format: format}
	if _, err := Stat(path); err != nil {
		return image, nil
	}
	needs, err := NeedsOf(path, format, nil)
	named := slices.Concat(needs.Data, needs.Bases)
	if (err != nil || len(named) > 0) && Holds(path) {
		return Image{}, fmt.Errorf("disk %s: %w", path, ErrFetched)
	}
	if err != nil {
		return image, nil
	}
	if len(needs.Bases) > 0 {
		if whole, err := inspect(ctx, tool, path); err == nil {
			return whole, nil
		} else if errors.Is(err, ErrFetched) {
			return Image{}, fmt.Errorf("disk %s: %w", path, err)
		}
	}
	image.Chain = named
	info, err := tool.InfoOf(ctx, path, format) // opens no backing file
	if err != nil {
		return image, nil
	}
	image.Size, image.Data = info.VirtualSize, info.ActualSize
	if len(needs.Bases) == 0 {
		image.Data, _ = tool.Data(ctx, path, info)
	}
	return image, nil
}
