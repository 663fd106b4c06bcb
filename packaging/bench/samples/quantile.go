package samples

import (
	"math"
	"slices"
)

// Quantile returns the nearest-rank q-quantile of list, or NaN if list is empty. The median of an
// even number of values is the mean of the middle two.
func Quantile(list []float64, q float64) float64 {
	if len(list) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(list))
	n := len(sorted)
	if q == 0.5 && n%2 == 0 {
		return (sorted[n/2-1] + sorted[n/2]) / 2
	}
	return sorted[max(0, int(math.Ceil(q*float64(n)))-1)]
}

// Median returns Quantile(list, 0.5).
func Median(list []float64) float64 { return Quantile(list, 0.5) }

// SelectValues returns value(sample) for every sample that match accepts.
func SelectValues[T any](list []T, match func(T) bool, value func(T) float64) (values []float64) {
	for _, sample := range list {
		if match(sample) {
			values = append(values, value(sample))
		}
	}
	return values
}
