/* The checksum of tensors.py, in one pass over memory. */
#include "cpu.h"

typedef union { double value; int64_t bits; } Double;

INLINE uint64_t weighted(int64_t bits, uint32_t place) {
    return (uint64_t)(bits ^ bits >> 32) * (2 * place + 1);
}

/* The values are in fp32, or in int64 if they are wide. */
KERNEL(checksum, (values, are_wide, count, chunk, out),
    const void *values, int64_t are_wide, int64_t count, int64_t chunk, uint64_t *out
) {
    *out = 0;
    for (int64_t start = 0; start < count; start += chunk) {
        int32_t length = MIN(count - start, chunk);
        uint64_t sum = 0;
        if (are_wide) {
            const int64_t *own = (const int64_t *)values + start;
            for (int32_t i = 0; i < length; i++) sum += weighted(own[i], i);
        } else {
            const float *own = (const float *)values + start;
            for (int32_t i = 0; i < length; i++) sum += weighted((Double){.value = own[i]}.bits, i);
        }
        *out = *out * 31 + sum;
    }
}
