package disk

import "context"

// mostBases ends a chain that leads in a circle.
const mostBases = 32

// Bases are the files that a disk is based on, up to one that is among others. What is wrong with
// them, whoever opens the disk says.
func (t Tool) Bases(ctx context.Context, path, format string, others []string) (bases []string) {
	for format != "raw" && len(bases) < mostBases {
		info, err := t.Info(ctx, path)
		if err != nil || info.Backing == "" {
			break
		}
		if other, err := Conflict(info.Backing, others); err != nil || other != "" {
			break
		}
		path, bases = info.Backing, append(bases, info.Backing)
	}
	return bases
}
