package sparse

import (
	"cmp"
	"slices"
	"sort"
)

// Range is the byte range [Start, End).
type Range struct{ Start, End int64 }

// Between returns the range [start, end).
func Between(start, end int64) Range { return Range{start, end} }

// Len returns the number of bytes in r.
func (r Range) Len() int64 { return r.End - r.Start }

// Without returns the parts of r that are outside holes.
func (r Range) Without(holes Ranges) (left Ranges) {
	for _, hole := range holes {
		if hole.End <= r.Start || hole.Start >= r.End {
			continue
		}
		if hole.Start > r.Start {
			left = append(left, Range{r.Start, hole.Start})
		}
		r.Start = hole.End
	}
	if r.Start < r.End {
		left = append(left, r)
	}
	return left
}

// Ranges is a sorted list of ranges that do not overlap.
type Ranges []Range

// Merge sorts ranges and joins those that overlap or touch. The result reuses the argument's memory.
func Merge(ranges []Range) Ranges {
	slices.SortFunc(ranges, func(a, b Range) int { return cmp.Compare(a.Start, b.Start) })
	merged := ranges[:0]
	for _, next := range ranges {
		if last := len(merged) - 1; last >= 0 && next.Start <= merged[last].End {
			merged[last].End = max(merged[last].End, next.End)
			continue
		}
		merged = append(merged, next)
	}
	return merged
}

// Union returns the bytes that are in either list. The result is never nil, because callers use nil
// for ranges that are unknown.
func (s Ranges) Union(other Ranges) Ranges {
	all := make(Ranges, 0, len(s)+len(other))
	return Merge(append(append(all, s...), other...))
}

// Append adds a range that starts at or after the end of the last one, and joins the two if they touch.
func (s Ranges) Append(start, end int64) Ranges {
	if last := len(s) - 1; last >= 0 && s[last].End == start {
		s[last].End = end
		return s
	}
	return append(s, Range{start, end})
}

// Next returns the first range that ends after from. That range may start before from.
func (s Ranges) Next(from int64) (next Range, found bool) {
	i := sort.Search(len(s), func(i int) bool { return s[i].End > from })
	if i == len(s) {
		return Range{}, false
	}
	return s[i], true
}

// Overlaps reports whether any byte of [start, end) is in s.
func (s Ranges) Overlaps(start, end int64) bool {
	next, found := s.Next(start)
	return found && next.Start < end
}

// Covers reports whether a single range of s contains all of [start, end).
func (s Ranges) Covers(start, end int64) bool {
	next, found := s.Next(start)
	return found && next.Start <= start && next.End >= end
}
