/* What the CPU kernels share. They are plain loops for GCC or Clang, which vectorize them. */
#include <math.h>
#include <stdint.h>
#include <string.h>

/* The dynamic loader chooses the variant of a CLONED function for this CPU. Some releases of Clang
   give such a function another name, so ctypes calls it through an ordinary one. KERNEL begins the
   definition of both, given the name, the arguments to pass on, and the parameters. */
#if defined(__x86_64__) && defined(__GLIBC__) && !defined(PORTABLE)
#define CLONED static __attribute__((target_clones("avx2", "default"))) void
#else
#define CLONED static void
#endif
#define KERNEL(name, arguments, ...)                    \
    CLONED name##_cloned(__VA_ARGS__);                  \
    void name(__VA_ARGS__) { name##_cloned arguments; } \
    CLONED name##_cloned(__VA_ARGS__)
#define INLINE static inline __attribute__((always_inline))
#define EACH(i, count) for (int64_t i = 0; i < (count); i++)
#define MIN(a, b) ({ __auto_type a_ = (a); __auto_type b_ = (b); a_ < b_ ? a_ : b_; })
#define MAX(a, b) ({ __auto_type c_ = (a); __auto_type d_ = (b); c_ > d_ ? c_ : d_; })

typedef union { float value; uint32_t bits; } Float;
INLINE uint32_t bits_of(float value) { return (Float){.value = value}.bits; }
INLINE float from_bits(uint32_t bits) { return (Float){.bits = bits}.value; }
INLINE float from_bf16(uint32_t bits) { return from_bits(bits << 16); }
INLINE uint16_t word_at(const uint8_t *bytes) { return bytes[0] | bytes[1] << 8; }
/* Return the value or 0, with a mask: a branch would keep a loop from being vectorized. */
INLINE float if_(int condition, float value) { return from_bits(bits_of(value) & -condition); }

INLINE uint16_t to_bf16(float value) {
    uint32_t bits = bits_of(value);
    return value == value ? (bits + 0x7FFF + (bits >> 16 & 1)) >> 16 : 0x7FC0;
}
